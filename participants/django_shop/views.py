"""The shop's only view. An order and its saga commit together."""

import json

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

import amends.django
from django_shop.checkout import Cart, checkout
from django_shop.models import Order


@require_POST
def place_order(request: HttpRequest) -> JsonResponse:
    cart = Cart(**json.loads(request.body))
    with transaction.atomic():
        Order.objects.create(name=cart.order)
        saga_id = amends.django.start_saga(checkout, cart, labels={"order": cart.order})
    return JsonResponse({"saga_id": saga_id}, status=202)


urlpatterns = [path("orders", place_order)]
